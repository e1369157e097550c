"""The model on which these tests run."""

from tests.transfer.conftest import world as world
