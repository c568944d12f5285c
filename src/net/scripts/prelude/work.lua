-- A script stops after reading this many bytes of messages, which take about 0.4 ms. See `commands::Work`.
local MAX_BYTES = 131072
