-- Decides which member should own each partition. Runs no commands.
--
-- Free partitions go to the least loaded member. Partitions then move from the most to the least
-- loaded member until their loads differ by at most one. The partitions that do not divide evenly
-- go to the first members. Otherwise a new instance would get no partition of a small topic.
--
-- `fleet` has:
--   members        each with a `token`, a `max` load, `excluded` partitions and its index as `rank`
--   by_token       the same members
--   has_foreign    whether a member is foreign, in which case loads that differ by one stay
--   foreign_share  the load below which no member gives up partitions
-- `owners` maps partitions to tokens. The member `adopter` takes and keeps the `adopted` partitions.
-- Returns a map from partitions to members.
local function compute_plan(fleet, partitions, owners, adopter, adopted)
  local plan = {}
  local loads = {}
  local movable = {}
  for _, member in ipairs(fleet.members) do loads[member] = 0 end

  local function assign(p, member)
    plan[p] = member
    loads[member] = loads[member] + 1
    if member == adopter and adopted[p] then return end
    movable[member] = movable[member] or {}
    table.insert(movable[member], p)
  end

  local function accepts(member, p) return loads[member] < member.max and not member.excluded[p] end

  -- Returns the least loaded member that accepts `p`, or that has any capacity if `p` is nil.
  local function least_loaded(p)
    local least
    for _, member in ipairs(fleet.members) do
      if (not least or loads[member] < loads[least]) and accepts(member, p) then
        least = member
        if loads[least] == 0 then break end
      end
    end
    return least
  end

  local function should_move(p, from, to)
    if not to then return false end
    local margin = to.rank < from.rank and not fleet.has_foreign and 1 or 2
    local is_uneven = loads[from] > fleet.foreign_share and loads[from] >= loads[to] + margin
    return is_uneven or from.excluded[p] or loads[from] > from.max
  end

  -- No target is better than `idlest`, so most partitions need no search.
  local function find_move_from(from, idlest)
    for index = #movable[from], 1, -1 do
      local p = movable[from][index]
      local to = should_move(p, from, idlest) and least_loaded(p)
      if should_move(p, from, to) then return {from = from, index = index, to = to} end
    end
  end

  -- Of equally loaded members, the last gives first. An earlier one would take another partition back.
  local function gives_before(member, earlier)
    if loads[member] == loads[earlier] then return not fleet.has_foreign end
    return loads[member] > loads[earlier]
  end

  -- Returns a move from the most loaded member that has one.
  local function find_move()
    local idlest = least_loaded()
    local move
    for _, member in ipairs(fleet.members) do
      if movable[member] and (not move or gives_before(member, move.from)) then
        move = find_move_from(member, idlest) or move
      end
    end
    return move
  end

  for p = 0, partitions - 1 do
    local member = fleet.by_token[owners[p]]
    if member then assign(p, member) end
  end

  for p = 0, partitions - 1 do
    if not owners[p] then
      local member = adopted[p] and accepts(adopter, p) and adopter or least_loaded(p)
      if member then assign(p, member) end
    end
  end

  for move in find_move do
    loads[move.from] = loads[move.from] - 1
    assign(table.remove(movable[move.from], move.index), move.to)
  end
  return plan
end
