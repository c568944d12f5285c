-- Estimates the size of a stream from a limited number of its nodes, or else from its newest entry.
-- Reading an entry copies it, so a stream that can be measured completely is not read.
--
-- KEYS: 1 stream.
-- Reply: the size in bytes.
local function size_of(entry)
  local size = 0
  for _, text in ipairs(entry[2]) do size = size + #text end
  return size
end

local length = redis.call('XLEN', KEYS[1])
if length == 0 then return 0 end
local bytes = tonumber(redis.pcall('MEMORY', 'USAGE', KEYS[1], 'SAMPLES', 1000))
if bytes and length <= 1000 then return bytes end

local entry = redis.call('XREVRANGE', KEYS[1], '+', '-', 'COUNT', 1)[1]
local tail = size_of(entry)
if not bytes then return tail * length end

-- Redis samples only the oldest nodes. Nodes have about the same size, unless one entry is larger than that. Look
-- for such an entry among the newest.
local node = 4096
for _ = 1, 8 do
  if tail > node then break end
  entry = redis.call('XREVRANGE', KEYS[1], '(' .. entry[1], '-', 'COUNT', 1)[1]
  tail = size_of(entry)
end

-- If the two ends differ, the sample does not represent the stream.
local ratio = math.max(tail, node) / math.max(bytes / length, node)
if ratio > 1.5 or ratio < 0.5 then bytes = redis.call('MEMORY', 'USAGE', KEYS[1], 'SAMPLES', 100000) end
return bytes
