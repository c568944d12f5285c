-- Fails with LATE if the server time is past the last argument (Unix ms). Requires `clock`.
local now = now_ms()
if now > tonumber(ARGV[#ARGV]) then return redis.error_reply('LATE the request deadline has passed') end
