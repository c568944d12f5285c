-- Checks whether the cluster node of a key has a connected replica. A tool that announces port 0 does not count.
--
-- KEYS: 1 any key of the node.
-- Reply: 1 if so, else 0, also if INFO is unavailable.
local info = redis.pcall('INFO', 'replication')
if type(info) == 'string' then
  for port in string.gmatch(info, ',port=(%d+),state=online') do
    if port ~= '0' then
      return 1
    end
  end
end
return 0
