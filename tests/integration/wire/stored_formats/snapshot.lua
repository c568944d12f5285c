-- Reply: the server's time in ms, and the commands that recreate all keys.
local commands = {}
local function add(...) commands[#commands + 1] = {...} end

local function to_map(list)
  local map = {}
  for i = 1, #list, 2 do map[list[i]] = list[i + 1] end
  return map
end

local function add_group(key, group)
  local name = group['name']
  add('XGROUP', 'CREATE', key, name, group['last-delivered-id'], 'ENTRIESREAD', group['entries-read'] or -1)
  for _, member in ipairs(redis.call('XINFO', 'CONSUMERS', key, name)) do
    add('XGROUP', 'CREATECONSUMER', key, name, to_map(member)['name'])
  end
  for _, job in ipairs(redis.call('XPENDING', key, name, '-', '+', 1000)) do
    add('XCLAIM', key, name, job[2], 0, job[1], 'IDLE', job[3], 'RETRYCOUNT', job[4], 'FORCE', 'JUSTID')
  end
end

local function add_stream(key)
  local entries = redis.call('XRANGE', key, '-', '+')
  for _, entry in ipairs(entries) do add('XADD', key, entry[1], unpack(entry[2])) end
  -- This creates an empty stream.
  if #entries == 0 then add('XADD', key, 'MAXLEN', 0, '0-1', '', '') end

  local info = to_map(redis.call('XINFO', 'STREAM', key))
  add('XSETID', key, info['last-generated-id'], 'ENTRIESADDED', info['entries-added'],
    'MAXDELETEDID', info['max-deleted-entry-id'])
  for _, group in ipairs(redis.call('XINFO', 'GROUPS', key)) do add_group(key, to_map(group)) end
end

local keys = redis.call('KEYS', '*')
table.sort(keys)
for _, key in ipairs(keys) do
  local kind = redis.call('TYPE', key).ok
  if kind == 'string' then
    add('SET', key, redis.call('GET', key))
  elseif kind == 'set' then
    add('SADD', key, unpack(redis.call('SORT', key, 'ALPHA')))
  elseif kind == 'hash' then
    local fields = redis.call('HGETALL', key)
    for i = 1, #fields, 2 do add('HSET', key, fields[i], fields[i + 1]) end
  elseif kind == 'zset' then
    local members = redis.call('ZRANGE', key, 0, -1, 'WITHSCORES')
    for i = 1, #members, 2 do add('ZADD', key, members[i + 1], members[i]) end
  elseif kind == 'stream' then
    add_stream(key)
  elseif kind ~= 'none' then
    return redis.error_reply('ERR cannot copy the ' .. kind .. ' ' .. key)
  end

  -- A lock must last until the successor has started.
  local ttl = redis.call('PTTL', key)
  if ttl >= 0 then add('PEXPIRE', key, math.max(ttl, 1000)) end
end

local time = redis.call('TIME')
return {time[1] * 1000 + math.floor(time[2] / 1000), commands}
