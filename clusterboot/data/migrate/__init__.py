"""`migrate`: copies a live source, follows its writes, and hands them over to the target."""
