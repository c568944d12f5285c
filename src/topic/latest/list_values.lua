-- Reads values of an index, until their size reaches the limit of a script.
--
-- KEYS: 1 stream, 2 index.
-- ARGV: pairs of a key, and the ID of the value that the caller already has or an empty string.
-- Reply: the ID that the index has reached, and a value for each of the first keys. A value is nil if there is none,
--   and empty if it has the given ID.
local values, bytes = {}, 0
for i = 1, #ARGV, 2 do
  local value = redis.call('HGET', KEYS[2], ARGV[i])
  if value then
    bytes = bytes + #value
    if select(3, pcall(cmsgpack.unpack_one, value)) == ARGV[i + 1] then value = '' end
  end
  values[#values + 1] = value
  if bytes >= MAX_BYTES then break end
end
return {read_index(KEYS[1], KEYS[2]).last, values}
