-- Follows the partition in the name of a metadata field. See `Ordinal::field`.
local ORDINAL_SUFFIX = ':ordinal'

-- Returns true if a stored position starts with a valid stream ID.
local function is_valid_position(value)
  local function fits_u64(n) return #n < 20 or #n == 20 and n <= '18446744073709551615' end
  local ms, seq = string.match(value .. '|', '^0*(%d+)%-0*(%d+)|')
  return ms and fits_u64(ms) and fits_u64(seq)
end

-- Returns the reset marker `value` if it is valid. No lane applies an invalid one, so it must not hold up commits.
local function pending_reset(value)
  return value and is_valid_position(value) and value
end
