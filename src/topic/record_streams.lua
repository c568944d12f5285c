-- Records the existing streams of a topic. Positions are stored by partition number, so the list
-- may only be extended. The format version 0 keeps publishers from using the topic.
--
-- KEYS: 1 topic metadata.
-- ARGV: 1 stream keys as a JSON array, 2 field map, 3 creation time.
-- Reply: nil on success. Otherwise the recorded keys, or an empty string for an ordinary topic.
local meta_key = KEYS[1]
local streams = cjson.decode(ARGV[1])
local recorded, partitions = unpack(redis.call('HMGET', meta_key, 'streamKeys', 'partitions'))
if partitions and not recorded then return '' end

local is_json, keys = pcall(cjson.decode, recorded or '[]')
if not is_json or type(keys) ~= 'table' then return recorded end

for i, key in ipairs(keys) do
  if streams[i] ~= key then return recorded end
end

check_permission('HSETNX', meta_key, 'trim', 'None')
redis.call('HSET', meta_key, 'streamKeys', ARGV[1], 'fieldMap', ARGV[2], 'partitions', #streams, 'v', 0)
redis.call('HSETNX', meta_key, 'trim', 'None')
redis.call('HSETNX', meta_key, 'createdUtc', ARGV[3])
