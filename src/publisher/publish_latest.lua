-- Appends an entry to a topic with `keep_latest`.
--
-- KEYS: 1 stream, 2 index.
-- ARGV: the XADD arguments after the key.
-- Reply: the entry ID.
return append_latest(KEYS[1], KEYS[2], ARGV, 1)
