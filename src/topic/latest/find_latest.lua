-- Finds a key's latest message in one partition. Searches the entries that the index lacks first, from the newest.
--
-- KEYS: 1 stream, 2 index.
-- ARGV: 1 the key, 2 `+` or the bound from the last reply, 3 the maximum number of entries to search.
-- Reply: the number of missed entries, the message as a value of the index or nil, and a bound if the search must continue.
local index = read_index(KEYS[1], KEYS[2])
local current = is_current(index)
local has_values = count_missed(index, current)
if not has_values then index.last, index.missed = '0-0', 0 end

local bound, left, bytes = ARGV[2], tonumber(ARGV[3]), 0
while index.missed == 0 and not (current and has_values) do
  if left == 0 or bytes >= MAX_BYTES then return {0, false, bound} end
  local entry = redis.call('XREVRANGE', KEYS[1], bound, '(' .. index.last, 'COUNT', 1)[1]
  if not entry then break end

  local values = to_map(entry[2])
  if values.k == ARGV[1] then
    local value = {entry[1]}
    for name in string.gmatch('btkcphx', '.') do
      if values[name] then value[#value + 1], value[#value + 2] = name, values[name] end
    end
    return {0, cmsgpack.pack(unpack(value)), false}
  end

  for _, value in pairs(values) do bytes = bytes + #value end
  bound, left = '(' .. entry[1], left - 1
end
return {index.missed, has_values and redis.call('HMGET', KEYS[2], ARGV[1])[1], false}
