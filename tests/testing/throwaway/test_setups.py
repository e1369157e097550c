"""Which libraries, settings and users a restarted server gets."""

from clusterboot.testing.setups import Item, commands_for, commands_to_undo, updated, with_changes

HZ = Item("setting", "hz")
ANN = Item("user", "ann")
SHOP = Item("library", "shop")


def test_a_node_that_is_down_follows_only_changes_that_all_others_have_made():
    old = {HZ: "10", ANN: "on"}
    survivors = {"a": {HZ: "20", SHOP: "code"}, "b": {HZ: "10", SHOP: "code"}}
    assert updated(dict.fromkeys("abc", old), survivors) == survivors | {"c": {HZ: "10", SHOP: "code"}}
    assert updated({"a": old}, {}) == {"a": old}


def test_what_was_set_up_after_a_restart_is_added():
    original = {HZ: "10", ANN: "on"}
    merged = with_changes({HZ: "20", ANN: "on"}, before=original, after={HZ: "10", SHOP: "code"})
    assert merged == {HZ: "20", SHOP: "code"}


def test_only_a_primary_loads_libraries_and_the_default_user_comes_last():
    wanted = {"a": {Item("user", "default"): "on -acl", ANN: "on", HZ: "20"}, "b": {SHOP: "code"}}
    commands = list(commands_for("a", wanted, {HZ: "10"}, is_primary=True))
    assert [command[2] for command in commands] == ["REPLACE", "hz", "ann", "default"]
    assert list(commands_for("a", wanted, {HZ: "10"}, is_primary=False)) == commands[1:]
    assert list(commands_for("b", wanted, wanted["b"], is_primary=True)) == []


def test_what_was_undone_on_the_other_primaries_does_not_come_back():
    primary = {HZ: "20", ANN: "on"}
    replica = {HZ: "10"}
    known = {"a": primary, "b": primary, "c": replica}
    assert updated(known, {"b": replica, "c": replica})["a"] == replica


def test_undoing_deletes_only_what_is_new_and_roles_after_their_users():
    earlier = {"a": {HZ: "10"}, "b": {SHOP: "code"}}
    current = {HZ: "20", SHOP: "code", Item("library", "new"): "code", ANN: "on", Item("role", "r"): "+get"}
    commands = [("CONFIG", "SET", "hz", "10"), ("ACL", "DELUSER", "ann"), ("ACL", "DELROLE", "r")]
    assert list(commands_to_undo("a", earlier, current, is_primary=False)) == commands
    on_primary = commands_to_undo("a", earlier, current, is_primary=True)
    assert list(on_primary) == [("FUNCTION", "DELETE", "new"), *commands]
