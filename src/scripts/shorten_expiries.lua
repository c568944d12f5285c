-- Applies `shorten_expiries` for a statically assigned member.
--
-- KEYS: 1-2 see prelude/expiry.lua.
-- ARGV: 1-2 see prelude/expiry.lua, 3 deadline (see prelude/deadline.lua).
-- Reply: the server time in ms.
shorten_expiries(to_map(redis.call('HGETALL', owners_key)))
return now
