"""Reading and writing files: topology files, passwords, backups, and the records of spawned clusters."""
