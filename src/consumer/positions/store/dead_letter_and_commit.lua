-- Writes a dead letter and commits the position of its message in one step.
--
-- Retrying is safe because each partition's last dead letter is recorded. This also holds after the
-- position was moved back, unless that dead letter was deleted or replayed.
--
-- Without a position, a restart can redeliver many dead-lettered messages. Each then has its own record.
--
-- KEYS: 1 position hash, 2 metadata hash, 3 ownership hash, 4 expiry set, 5 dead-letter stream,
--   6 dead-letter metadata, 7 the high-water mark, if the handler is transactional.
-- ARGV: 1 lease token, 2 expiry mode, 3 partition, 4 position value (empty to keep the
--   position), 5 ordinal (or empty), 6 name of the message's own record, 7 the mark's expected value,
--   8 its new value, 9 message ID, 10.. see consumer/lane/deliver/prelude/dead_letter.lua.
-- Reply: one character, as in commit_positions.lua. `d` is followed by the result of
--   `append_dead_letter`. `o` also stands for a changed mark.
local positions_key, meta_key, owners_key, expiries_key, dead_letters_key, records_key, mark_key = unpack(KEYS)
local partition, value, ordinal, own_field, old_mark, new_mark, id = unpack(ARGV, 3, 9)
local lease_error = check_lease(owners_key, expiries_key, ARGV[1], ARGV[2], ARGV[3])
if lease_error then return lease_error end

local mark = mark_key and redis.call('HGET', mark_key, 'mark')
-- The new value is accepted too, because the reply to an earlier attempt may have been lost.
if mark_key and mark ~= old_mark and mark ~= new_mark then return 'o' end

local function set_mark()
  if mark_key then redis.call('HSET', mark_key, 'mark', new_mark) end
end

local stored, reset = unpack(redis.call('HMGET', positions_key, partition, '__reset:' .. partition))
if pending_reset(reset) and value ~= '' then return 'r' end

local record = redis.call('HGET', records_key, 'p' .. partition) or ''
local last_id, dead_letter = string.match(record, '^(%d+%-%d+) (%d+%-%d+)$')
local own_record = redis.call('HGET', records_key, own_field)
if own_record then last_id, dead_letter = id, own_record end

-- A retry writes its record again, because WAIT covers only the writes up to the last one of its connection.
if last_id == id then
  redis.call('HSET', records_key, own_record and own_field or 'p' .. partition, own_record or record)
end

if value ~= '' and stored and is_valid_position(stored) and not id_less(stored, value) then
  if last_id ~= id then return 'b' end
  set_mark()
  return 'd' .. dead_letter
end

local is_recorded = last_id == id and redis.call('HEXISTS', records_key, dead_letter) == 0
if not is_recorded or #redis.call('XRANGE', dead_letters_key, dead_letter, dead_letter) == 0 then
  -- Without the record, each attempt would add another dead letter.
  check_permission('HSET', records_key, own_field, '')
  if value == '' then prune_records(dead_letters_key, records_key) end
  dead_letter = append_dead_letter(dead_letters_key, 10, function(new_id)
    set_mark()
    -- A retry cannot duplicate a dropped dead letter, so it needs no record of its own.
    if new_id == DROPPED and (value == '' or own_record) then return end
    if value == '' or own_record then return redis.call('HSET', records_key, own_field, new_id) end
    redis.call('HSET', records_key, 'p' .. partition, id .. ' ' .. new_id)
  end)
  if type(dead_letter) == 'table' then return dead_letter end
end

set_mark()
if value ~= '' then
  redis.call('HSET', positions_key, partition, value)
  if ordinal ~= '' then redis.call('HSET', meta_key, partition .. ORDINAL_SUFFIX, ordinal) end
end

return 'd' .. dead_letter
