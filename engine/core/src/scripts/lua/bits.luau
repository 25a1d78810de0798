-- `bit` and `struct` with the functions that Redis has, on what this Lua has in their place.

local bits, pack, packsize, unpack = bit32, string.pack, string.packsize, string.unpack
local error, find, format, gmatch, sub = error, string.find, string.format, string.gmatch, string.sub
local concat, insert, remove, values_of = table.concat, table.insert, table.remove, table.unpack
local select, tostring = select, tostring

-- Results are signed, as in LuaJIT.
local function signed(number)
    if number >= 0x80000000 then
        return number - 0x100000000
    end
    return number
end

local function shifted(shift)
    return function(number, count)
        return signed(shift(bits.band(number), bits.band(count, 31)))
    end
end

local bit = {
    tobit = function(number) return signed(bits.band(number)) end,
    bnot = function(number) return signed(bits.bnot(number)) end,
    band = function(...) return signed(bits.band(...)) end,
    bor = function(...) return signed(bits.bor(...)) end,
    bxor = function(...) return signed(bits.bxor(...)) end,
    lshift = shifted(bits.lshift),
    rshift = shifted(bits.rshift),
    arshift = shifted(bits.arshift),
    rol = shifted(bits.lrotate),
    ror = shifted(bits.rrotate),
    bswap = function(number) return signed(bits.byteswap(bits.band(number))) end,
    tohex = function(number, digits)
        digits = digits or 8
        local letters = digits < 0 and "%08X" or "%08x"
        digits = digits < 0 and -digits or digits
        return sub(format(letters, bits.band(number)), -(digits > 8 and 8 or digits))
    end,
}

-- The options of `struct` whose letters mean something else here.
local OPTIONS = { l = "i8", L = "I8", T = "I8", s = "z" }

local function each(layout)
    return gmatch(layout, "([%a<>=!])(%d*)")
end

local function translated(letter, size)
    if letter == "c" and size == "" then
        return "c1"
    end
    return OPTIONS[letter] or letter .. size
end

local struct = {
    pack = function(layout, ...)
        local parts, at = {}, 1
        for letter, size in each(layout) do
            if letter == "c" and size == "0" then
                -- The whole text.
                size = tostring(#(select(at, ...)))
            end
            insert(parts, translated(letter, size))
            if not find("<>=!x", letter, 1, true) then
                at = at + 1
            end
        end
        return pack(concat(parts, " "), ...)
    end,
    unpack = function(layout, data, first)
        local found, order, at = {}, "<", first or 1
        for letter, size in each(layout) do
            if letter == "<" or letter == ">" or letter == "=" then
                order = letter
            elseif letter == "!" then
                order = order .. " !" .. size
            elseif letter == "x" then
                at = at + 1
            else
                if letter == "c" and size == "0" then
                    -- As long as the number before it says.
                    size = tostring(remove(found) or error("format `c0' needs a previous size", 0))
                end
                local value
                value, at = unpack(order .. " " .. translated(letter, size), data, at)
                insert(found, value)
            end
        end
        insert(found, at)
        return values_of(found)
    end,
    size = function(layout)
        local parts = {}
        for letter, size in each(layout) do
            if letter == "s" or (letter == "c" and size == "0") then
                error("variable-length format", 0)
            end
            insert(parts, translated(letter, size))
        end
        return packsize(concat(parts, " "))
    end,
}

return { bit = bit, struct = struct }
