-- Keeps a fenced request from committing, and appends that fact to its reply stream. An earlier commit has its entry
-- before this one, unless the stream has been recreated since the request was sent.
--
-- KEYS: 1 the reply stream, 2 its epoch, 3 the request's seal.
-- ARGV: 1 the call, 2 the epoch when it was sent, 3 the TTL of the seal in milliseconds.
redis.call('SET', KEYS[3], '', 'PX', ARGV[3])

local status = redis.call('HGET', KEYS[2], 'epoch') == ARGV[2] and 'cancelled' or 'lost'
redis.call('XADD', KEYS[1], 'NOMKSTREAM', '*', 'i', ARGV[1], 's', status, 't', '', 'b', '')
return 0
