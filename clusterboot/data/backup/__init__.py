"""`backup`: saves one RDB file of each shard, and a manifest."""
