"""What must not happen? Rules that forbid a change, and what to do first when keys are in danger. Pure."""
