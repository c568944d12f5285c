-- Returns the memory that counts towards `maxmemory`, and that limit. It is 0 if it is unset or INFO is unavailable.
-- The third result is 1 if the server has an eviction policy, else 0.
local function server_memory()
  local info = redis.pcall('INFO', 'memory')
  local function field(name)
    return type(info) == 'string' and tonumber(string.match(info, '\n' .. name .. ':(%d+)')) or 0
  end
  local evicts = type(info) == 'string' and string.find(info, '\nmaxmemory_policy:%a+%-') and 1 or 0
  return math.max(field('used_memory') - field('mem_not_counted_for_evict'), 0), field('maxmemory'), evicts
end

-- Returns whether the dead letters or retries in `keys` use a tenth of `maxmemory`, or more than is free unless
-- `ignores_free`. The first 256 KiB always fit, so that a few failures cannot block the consumer that would free memory.
--
-- The estimate is made from 200 elements, which in a stream are the oldest. A sample of `samples` elements confirms an
-- excess, and is always taken if `may_be_uneven`.
local function exceeds_budget(keys, samples, ignores_free, may_be_uneven)
  local function usage(n)
    local bytes = 0
    for _, key in ipairs(keys) do
      bytes = bytes + (tonumber(redis.pcall('MEMORY', 'USAGE', key, 'SAMPLES', n)) or 0)
    end
    return bytes
  end
  local estimate = usage(200)
  if estimate < 262144 then return false end

  local used, limit = server_memory()
  local budget = math.min(limit / 10, ignores_free and limit or limit - used)
  return limit > 0 and (may_be_uneven or estimate >= budget) and usage(samples) >= budget
end
