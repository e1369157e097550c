"""What every command builds on, and the commands `up`, `status`, `call` and `down --reset`."""
