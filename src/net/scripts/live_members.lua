-- Lists the members whose heartbeat has not expired.
--
-- KEYS: 1 ownership hash, 2 expiry set.
-- Reply: their lease tokens.
local now = now_ms()
local fields = redis.call('HGETALL', KEYS[1])
local live = {}
for i = 1, #fields, 2 do
  if string.sub(fields[i], 1, 2) == 'i:' and not is_expired(KEYS[2], fields[i], now) then
    live[#live + 1] = fields[i + 1]
  end
end
return live
