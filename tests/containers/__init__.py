"""Tests of docker-compose.yml and the image on a container engine: `make containers`."""
