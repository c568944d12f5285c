-- Fails if update_delays.lua would fail, because of a permission or the type of a key. Writes nothing.
--
-- Caller: `QueueUpdate` in publisher/delay_changes.rs.
-- KEYS: see prelude/delay.lua.
-- Reply: 1.
redis.call('ZRANGE', KEYS[1], 0, 0)
redis.call('HGET', KEYS[2], '')
check_permission('TIME')
check_permission('ZREVRANGEBYSCORE', KEYS[1], 0, 0)
check_permission('ZADD', KEYS[1], 0, '')
check_permission('ZREM', KEYS[1], '')
check_permission('HSET', KEYS[2], '', '')
check_permission('HSETNX', KEYS[2], '', '')
check_permission('HDEL', KEYS[2], '')
check_permission('SET', KEYS[3], '')
return 1
