-- Requires `clock`.
--
-- The ownership hash maps partitions and presence fields (`i:<instance ID>`) to lease tokens. The
-- expiry mode is `f` if the server expires hash fields, or `s` if the expiry set holds the times.

local function is_expired(expiries_key, field, now)
  local expiry = redis.call('ZSCORE', expiries_key, field)
  return expiry and tonumber(expiry) <= now
end

-- Returns `m` if the partition's lease is missing, `o` if another instance owns it, and nil if
-- `token` owns it. An empty token skips the check.
local function check_lease(owners_key, expiries_key, token, expiry_mode, partition)
  if token == '' then return nil end
  local owner = redis.call('HGET', owners_key, partition)
  if not owner or expiry_mode ~= 'f' and is_expired(expiries_key, partition, now_ms()) then return 'm' end
  if owner ~= token then return 'o' end
end
