-- Counts the retries that are scheduled, due or in flight.
--
-- KEYS: 1 delay queue, 2 retry stream.
-- Reply: the count.
return redis.call('ZCARD', KEYS[1]) + redis.call('XLEN', KEYS[2])
