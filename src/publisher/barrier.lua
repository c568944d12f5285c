-- Writes a barrier key on a full server, where calls that free memory must still be confirmed.
--
-- KEYS: 1 the barrier key.
-- Reply: OK.
return redis.call('SET', KEYS[1], '', 'PX', 1000)
