-- Gives a script globals of its own, which are emptied, so that nothing it sets is there for its next call.

local clear, pcall, setfenv, setmetatable = table.clear, pcall, setfenv, setmetatable

return function(script, behind_globals)
    local globals = setmetatable({}, behind_globals)
    setfenv(script, globals)
    return function(keys, arguments)
        -- A call that has run out of time has not come to its end.
        clear(globals)
        globals.KEYS, globals.ARGV = keys, arguments
        local is_done, value = pcall(script)
        clear(globals)
        return is_done, value
    end
end
