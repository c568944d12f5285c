-- Returns true if a stored position starts with a valid stream ID.
local function is_valid_position(value)
  local function fits_u64(n) return #n < 20 or #n == 20 and n <= '18446744073709551615' end
  local ms, seq = string.match(value .. '|', '^0*(%d+)%-0*(%d+)|')
  return ms and fits_u64(ms) and fits_u64(seq)
end
