"""Decides where roles, replicas and slots go, and which steps get them there. Pure."""
