-- Deletes some records of deleted dead letters, when the records far outnumber the dead letters.
--
-- A replay record is named after its dead letter. A message's record starts with `m` and holds that ID.
local function prune_records(dead_letters_key, records_key)
  if redis.call('HLEN', records_key) <= 2 * redis.call('XLEN', dead_letters_key) + 1000 then return end
  local sample = redis.call('HRANDFIELD', records_key, 100, 'WITHVALUES')
  for i = 1, #sample, 2 do
    local id = string.sub(sample[i], 1, 1) == 'm' and sample[i + 1] or sample[i]
    if string.match(id, '^%d+%-%d+$') and #redis.call('XRANGE', dead_letters_key, id, id) == 0 then
      redis.call('HDEL', records_key, sample[i])
    end
  end
end
