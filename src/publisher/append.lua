-- Appends entries to a topic with `keep_latest`, or one entry with an external payload. Clients in other languages call
-- it too, so the arguments that `docs/formats.md` describes must keep their meaning.
--
-- KEYS: 1 stream, 2.. as for `append_entries`.
-- ARGV: 1 to 3 as for every append, 4.. as for `append_entries`.
-- Reply: the ID of the last entry.
return append_entries(2, 4)
