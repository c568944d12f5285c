-- Lists the members whose heartbeat has not expired.
--
-- KEYS: 1 ownership hash, 2 expiry set.
-- Reply: their lease tokens.
local is_expired = {}
for _, name in ipairs(redis.call('ZRANGEBYSCORE', KEYS[2], '-inf', now_ms())) do is_expired[name] = true end

local fields = redis.call('HGETALL', KEYS[1])
local live = {}
for i = 1, #fields, 2 do
  if string.sub(fields[i], 1, 2) == 'i:' and not is_expired[fields[i]] then
    live[#live + 1] = fields[i + 1]
  end
end
return live
