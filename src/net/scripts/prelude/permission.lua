-- Raises the error of a command that the ACL denies. Does not run a command that is allowed.
local function check_permission(...)
  if not redis.acl_check_cmd(...) then redis.call(...) end
end
