-- Returns true if stream ID `a` is less than `b`. Ignores text after an ID. Compares strings,
-- because Lua numbers cannot represent all 64-bit integers.
local function id_less(a, b)
  local x, a_seq = string.match(a, '0*(%d+)%-0*(%d+)')
  local y, b_seq = string.match(b, '0*(%d+)%-0*(%d+)')
  if x == y then x, y = a_seq, b_seq end
  return #x < #y or #x == #y and x < y
end
