-- `redis.call` and `redis.pcall`, from a function that returns a reply and, if that is an error, its text.

local ask = ...
local error = error

local function call(...)
    local reply, failure = ask(...)
    if failure then
        error(failure, 0)
    end
    return reply
end

return call, function(...)
    return (ask(...))
end
