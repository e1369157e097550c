"""What do the nodes say? Turns their replies into views, and draws conclusions from the views alone. Pure."""
