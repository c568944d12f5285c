-- Returns the memory that counts towards `maxmemory`, and that limit. It is 0 if it is unset or INFO is unavailable.
local function server_memory()
  local info = redis.pcall('INFO', 'memory')
  local function field(name)
    return type(info) == 'string' and tonumber(string.match(info, '\n' .. name .. ':(%d+)')) or 0
  end
  return math.max(field('used_memory') - field('mem_not_counted_for_evict'), 0), field('maxmemory')
end

-- Returns whether the dead letters or retries in `keys` use a tenth of `maxmemory`, or more than is free.
-- The first 256 KiB always fit, so that a few failures cannot block the consumer that would free memory.
local function exceeds_budget(keys)
  local bytes = 0
  for _, key in ipairs(keys) do
    bytes = bytes + (tonumber(redis.pcall('MEMORY', 'USAGE', key, 'SAMPLES', 200)) or 0)
  end
  if bytes < 262144 then return false end
  local used, limit = server_memory()
  return limit > 0 and bytes >= math.min(limit / 10, limit - used)
end
