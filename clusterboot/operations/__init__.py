"""One module for each thing that a user can do to a cluster. None of them knows about a terminal."""
