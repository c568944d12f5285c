-- Makes an operator's change to an index.
--
-- KEYS: 1 stream, 2 index.
-- ARGV: 1 `start`, `accept` or `restart`, 2 for `start`, how long turning `keep_latest` on takes, in ms.
-- Reply: the number of missed entries before the change.
check_permission('HSET', KEYS[2], '', '')
local index = read_index(KEYS[1], KEYS[2])
if ARGV[1] == 'start' then index.starts_until = now_ms() + ARGV[2] end

local is_valid = count_missed(index, is_current(index))
local missed = index.missed
if ARGV[1] == 'accept' then index.missed, index.deletions = 0, index.count end
if ARGV[1] == 'restart' or not is_valid then
  restart_index(index)
else
  write_index(index)
end
return missed
