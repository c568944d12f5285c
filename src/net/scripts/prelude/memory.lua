-- The last ARGV is a reading of the server's memory: `<used> <maxmemory>`, or empty. See client/memory_reading.rs.

-- Returns the reply that makes the caller repeat the script with a reading.
local function request_reading() return redis.error_reply('NEEDSREADING the memory of the server is unknown') end

-- Returns whether the dead letters or retries in `keys` use a tenth of `maxmemory`, or more than is free unless
-- `ignores_free`. The first 256 KiB always fit, so that a few failures cannot block the consumer that would free memory.
-- Returns nil if the result depends on a reading that is missing.
--
-- The estimate is made from 200 elements, which in a stream are the oldest. A sample of `samples` elements confirms an
-- excess, and is always taken if `may_be_uneven`. With `share`, that fraction of each limit applies.
local function exceeds_budget(keys, samples, ignores_free, may_be_uneven, share)
  share = share or 1
  local used, limit = string.match(ARGV[#ARGV], '^(%d+) (%d+)$')
  if limit == '0' then return false end

  local function usage(n)
    local bytes = 0
    for _, key in ipairs(keys) do
      bytes = bytes + (tonumber(redis.pcall('MEMORY', 'USAGE', key, 'SAMPLES', n)) or 0)
    end
    return bytes
  end
  local estimate = usage(200)
  if estimate < 262144 * share then return false end
  if not limit then return nil end

  local budget = share * (ignores_free and limit / 10 or math.min(limit / 10, limit - used))
  return (may_be_uneven or estimate >= budget) and usage(samples) >= budget
end
