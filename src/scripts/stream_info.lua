-- Runs XINFO STREAM and strips the fields of the first and last entry, which can be large.
--
-- KEYS: 1 stream.
-- Reply: as for XINFO STREAM.
local info = redis.pcall('XINFO', 'STREAM', KEYS[1])
for i = 2, #info, 2 do
  if type(info[i]) == 'table' then info[i] = {info[i][1]} end
end
return info
