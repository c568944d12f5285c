-- Finds the latest messages of keys in one partition. Searches the entries that the index lacks first, from the newest.
--
-- KEYS: 1 stream, 2 index.
-- ARGV: 1 `+` or the bound from the last reply, 2 the maximum number of entries to search, and then the keys.
-- Reply: the number of missed entries, the bound from which the search for the other keys continues, and each key whose
--   search has ended, with its message as a value of the index or nil.
local index = read_index(KEYS[1], KEYS[2])
local current = is_current(index)
local has_values = count_missed(index, current)
if not has_values then index.last, index.missed = '0-0', 0 end

local bound, left, bytes = ARGV[1], tonumber(ARGV[2]), 0
local wanted, remaining, found = {}, 0, {}
for i = 3, #ARGV do
  if not wanted[ARGV[i]] then wanted[ARGV[i]], remaining = true, remaining + 1 end
end

local function finish(key, value)
  found[#found + 1], found[#found + 2] = key, value
  wanted[key], remaining = nil, remaining - 1
end

while remaining > 0 and index.missed == 0 and not (current and has_values) do
  if left == 0 or bytes >= MAX_BYTES then return {0, bound, found} end
  local entry = redis.call('XREVRANGE', KEYS[1], bound, '(' .. index.last, 'COUNT', 1)[1]
  if not entry then break end

  local values = to_map(entry[2])
  if values.k and wanted[values.k] then
    local value = {entry[1]}
    for name in string.gmatch('btkcphx', '.') do
      if values[name] then value[#value + 1], value[#value + 2] = name, values[name] end
    end
    finish(values.k, cmsgpack.pack(unpack(value)))
  end

  for _, value in pairs(values) do bytes = bytes + #value end
  bound, left = '(' .. entry[1], left - 1
end

for key in pairs(wanted) do
  local value = has_values and redis.call('HMGET', KEYS[2], key)[1]
  finish(key, value)
  bytes = bytes + #(value or '')
  if bytes >= MAX_BYTES then break end
end
return {index.missed, bound, found}
