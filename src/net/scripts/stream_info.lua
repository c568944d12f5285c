-- Runs XINFO STREAM and strips the fields of the first and last entry, which can be large.
-- Keeps the message count of a packed entry.
--
-- KEYS: 1 stream.
-- Reply: as for XINFO STREAM.
local info = redis.pcall('XINFO', 'STREAM', KEYS[1])
for i = 2, #info, 2 do
  if type(info[i]) == 'table' then
    local name, value = unpack(info[i][2], 1, 2)
    info[i] = {info[i][1], name == 'packed' and {name, string.sub(value, 1, 20)} or nil}
  end
end
return info
