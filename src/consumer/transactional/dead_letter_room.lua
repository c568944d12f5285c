-- Finds out how many dead letters a transaction may add. Checks everything that would make
-- add_dead_letters.lua fail, because Redis does not roll back.
--
-- KEYS: 1 dead-letter stream.
-- ARGV: 1 maximum length, 2 the action for a full stream, 3 see net/scripts/prelude/memory.lua.
-- Reply: the number of dead letters.
local key = KEYS[1]
local max_len, when_full, reading = unpack(ARGV)
local len = redis.pcall('XLEN', key)
local is_allowed = redis.acl_check_cmd('XADD', key, '*', 'b', '') and redis.acl_check_cmd('TIME')
if type(len) ~= 'number' or not is_allowed then return 0 end

-- An evicting stream always has room, but add_dead_letters.lua cannot request the reading that it needs.
if when_full == EVICT and reading ~= '' then return tonumber(max_len) end
local limit = dead_letter_limit(key, max_len, when_full)
if not limit then return request_reading() end
return when_full == EVICT and tonumber(max_len) or math.max(limit - len, 0)
