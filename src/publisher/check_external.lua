-- Fails if append.lua would fail, because of a permission or the type of the index. Writes nothing.
--
-- KEYS: 1 stream, 2 the prefix of its payloads, 3 payload index.
-- Reply: 1.
check_permission('XADD', KEYS[1], '*', 'b', '')
check_payload(KEYS[2], KEYS[3])
return 1
