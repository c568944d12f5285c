-- Requires `work`.
--
-- Calls `f(entry)` for up to `limit` entries of a range. `command` is XRANGE or XREVRANGE.
-- Returns the bytes of their values, and whether they are the whole range.
local function visit_range(command, stream, from, to, limit, f)
  local count = 0
  local bytes = 0
  local page = 1
  while page > 0 do
    local entries = redis.call(command, stream, from, to, 'COUNT', page)
    for _, entry in ipairs(entries) do
      local fields = entry[2]
      for i = 2, #fields, 2 do bytes = bytes + #fields[i] end
      f(entry)
    end
    if #entries < page or entries[page][1] == to then return bytes, true end

    count = count + page
    from = '(' .. entries[page][1]
    -- Sizes are unknown before the read, so pages grow slowly.
    local fitting = math.ceil((MAX_BYTES - bytes) * count / math.max(bytes, 1))
    page = math.min(page * 2, 32, limit - count, fitting)
  end
  return bytes, false
end
