-- Finds out how many dead letters a transaction may add. Checks everything that would make
-- add_dead_letters.lua fail, because Redis does not roll back.
--
-- KEYS: 1 dead-letter stream.
-- ARGV: 1 maximum length, 2 `1` to evict or else `0`.
-- Reply: the number of dead letters.
local key = KEYS[1]
local max_len, evicts = unpack(ARGV)
local len = redis.pcall('XLEN', key)
local is_allowed = redis.acl_check_cmd('XADD', key, '*', 'b', '') and redis.acl_check_cmd('TIME')
if type(len) ~= 'number' or not is_allowed then return 0 end
if evicts == '1' then return tonumber(max_len) end
return math.max(dead_letter_limit(key, max_len, evicts) - len, 0)
