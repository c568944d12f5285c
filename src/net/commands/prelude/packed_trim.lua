-- Returns the number of messages that were added before an entry, or before the next one if there is
-- none. `state` is the result of `stream_state`.
local function offset_before(state, entry)
  if not entry then return state['entries-added'] end
  local count = entry[2][1] == 'packed' and string.match(entry[2][2], '^[1-9]%d?%d?%d?$') or 1
  return math.max(string.match(entry[1], '%-(%d+)') - count, 0)
end

-- Deletes the oldest entries up to the offset `upto`, but only those before the ID `before`. Returns
-- the number of deleted messages. Requires `stream_id` and `work`.
--
-- The millisecond of an offset is unknown, so each step deletes the entries of one millisecond, and copies
-- the next entry. A call takes 16 steps, or up to 128 within `MAX_BYTES`, which take about a millisecond.
-- Fewer would not keep up with a publisher of small entries. The next call deletes the rest.
-- `scale` multiplies these limits. A publisher passes the number of entries that it adds.
local function trim_packed(stream, state, upto, before, scale)
  scale = scale or 1
  local first = state['first-entry']
  local entries = 0
  local bytes = 0
  for step = 1, 128 * scale do
    if not first or upto < 1 then break end
    for _, text in ipairs(first[2]) do bytes = bytes + #text end

    -- The other entries of a millisecond are not read. Each counts as a full stream node.
    local unread = entries - (step - 1)
    if step > 16 * scale and bytes + 4096 * unread > MAX_BYTES * scale then break end

    local bound = string.format('%s-%.0f', string.match(first[1], '^%d+'), upto + 1)
    if before and id_less(before, bound) then bound = before end
    if not id_less(first[1], bound) then break end
    if id_less(state['max-deleted-entry-id'], first[1]) then
      entries = entries + redis.call('XTRIM', stream, 'MINID', bound)
    else
      -- Trimming within a node that has deleted entries can corrupt it; see `commands::trim`.
      entries = entries + redis.call('XDEL', stream, first[1])
    end
    first = redis.call('XRANGE', stream, '-', '+', 'COUNT', 1)[1]
  end
  return math.max(entries, offset_before(state, first) - offset_before(state, state['first-entry']))
end
