-- Requires `payload` and the `append` of `topic`.

-- Appends entries with consecutive IDs to the stream KEYS[1].
-- Returns the last ID, or the error. `id` is the ID argument of XADD, or nil.
--
-- KEYS from `key` on: none, the index of latest messages, or an external payload and its index.
-- ARGV from `arg` on: with a payload, its TTL in ms (or 0) and the body; the entries; optionally `u` and the last one's token.
local function append_entries(key, arg, id)
  local has_payload = KEYS[key + 1]
  if has_payload then check_payload(KEYS[key], KEYS[key + 1]) end
  local first, last, token = has_payload and arg + 2 or arg, #ARGV, nil
  if last >= first + 2 and ARGV[last - 1] == 'u' then last, token = last - 2, ARGV[last] end

  local partition = open_partition(KEYS[1], not has_payload and KEYS[key], ARGV[1], last - first + 1)
  if not partition.index then partition.id = id or '*' end
  for i = first, last do
    if i < last or not token then
      id = add_entry(partition, ARGV[i], i == last, cmsgpack.unpack(ARGV[i]))
    else
      local fields = {cmsgpack.unpack(ARGV[i])}
      fields[#fields + 1], fields[#fields + 2] = 'u', token
      id = add_entry(partition, ARGV[i], true, unpack(fields))
    end
    if type(id) == 'table' then return id end
    if i == first and i < last then partition.id = string.match(id, '^%d+') .. '-*' end
  end

  close_partition(partition)
  if has_payload then store_payload(KEYS[key], KEYS[key + 1], id, ARGV[arg], ARGV[arg + 1]) end
  return id
end
