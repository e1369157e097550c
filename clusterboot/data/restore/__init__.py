"""`restore`: checks that the target can take the keys, writes them, and checks that it has kept them."""
