"""Reading and writing files: topology files, passwords, the log, and the records of spawned clusters."""
