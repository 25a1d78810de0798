-- Calls a script with globals of its own, so that nothing it changes is there for the next one.

local behind_globals, behind_helpers = ...
local error, pcall, setfenv, setmetatable, type = error, pcall, setfenv, setmetatable, type

return function(script, ask, keys, arguments)
    local function call(...)
        local reply = ask(...)
        if type(reply) == "table" and reply.err then
            error(reply.err, 0)
        end
        return reply
    end
    local redis = setmetatable({ call = call, pcall = ask }, behind_helpers)
    local environment = { KEYS = keys, ARGV = arguments, redis = redis, server = redis }
    setfenv(script, setmetatable(environment, behind_globals))
    return pcall(script)
end
