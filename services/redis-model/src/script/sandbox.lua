-- Builds the environment of scripts, and returns it.
--
-- Scripts share one interpreter, so nothing that they can reach may be writable. They see the globals and the libraries only
-- through empty, read-only tables that forward reads. Functions that could bypass a limit are replaced.

-- `check` raises an error if the script was stopped. `caught` does the same, and otherwise converts an error for the script.
local check, caught, compile = ...

local error, getmetatable, next, select, setmetatable, type = error, getmetatable, next, select, setmetatable, type
local raw_pcall, raw_rawset, raw_unpack, raw_collectgarbage = pcall, rawset, unpack, collectgarbage
local raw_insert, raw_remove, raw_sort, raw_rep = table.insert, table.remove, table.sort, string.rep
local create, raw_resume = coroutine.create, coroutine.resume
local tonumber, tostring, rawget = tonumber, tostring, rawget

local READ_ONLY = "Attempt to modify a readonly table"
local is_read_only = {}

local function read_only(real)
    local view = setmetatable({}, {
        __index = real,
        __newindex = function() error(READ_ONLY, 2) end,
        __metatable = false,
    })
    is_read_only[view] = true
    return view
end

local globals = {}
for _, name in next, {
    "_VERSION", "assert", "error", "gcinfo", "getmetatable", "ipairs", "next", "pairs", "rawequal", "rawget", "select",
    "setmetatable", "tonumber", "tostring", "type",
} do
    globals[name] = _G[name]
end
string.dump = nil
string.gfind = string.gmatch

-- Catching errors ------------------------------------------------------------------------------------------------------------

local function settle(ok, ...)
    if ok then return true, ... end
    return false, caught((...))
end

-- As in Redis, `pcall` returns the text of an error table.
local function settle_as_text(ok, ...)
    if ok then return true, ... end
    local err = caught((...))
    if type(err) == "table" and type(rawget(err, "err")) == "string" then return false, rawget(err, "err") end
    return false, err
end

function globals.pcall(...)
    return settle_as_text(raw_pcall(...))
end

-- The handler runs after the stack has unwound. Lua's own `xpcall` would run it inside the hook, where no time limit applies.
local function handle(handler, ok, ...)
    if ok then return true, ... end
    local _, result = settle(raw_pcall(handler, caught((...))))
    return false, result
end

function globals.xpcall(f, handler)
    return handle(handler, raw_pcall(f))
end

-- Each coroutine counts its own instructions, so many short ones might never reach the hook.
local function resume(...)
    check()
    return settle(raw_resume(...))
end
coroutine.resume = resume

local function raise_unless(ok, ...)
    if ok then return ... end
    error((...), 0)
end

function coroutine.wrap(f)
    local thread = create(f)
    return function(...) return raise_unless(resume(thread, ...)) end
end

-- Writing without metamethods ------------------------------------------------------------------------------------------------

function globals.rawset(t, key, value)
    if is_read_only[t] then error(READ_ONLY, 2) end
    return raw_rawset(t, key, value)
end

-- Loops in C, which the hook cannot interrupt --------------------------------------------------------------------------------

-- A table with few elements can have a huge length, and a position can be far below 1.
local SHIFT_MAX = 2 ^ 22
local INDEX_MAX = 2 ^ 30

local function check_shift(t, position)
    position = tonumber(position)
    if position and type(t) == "table" then
        local distance = #t - position
        if not (distance < SHIFT_MAX and position < INDEX_MAX) then error("position out of bounds", 3) end
        if distance > 1000 then check() end
    end
end

function table.insert(t, ...)
    if is_read_only[t] then error(READ_ONLY, 2) end
    if select("#", ...) == 2 then check_shift(t, (...)) end
    raw_insert(t, ...)
end

function table.remove(t, position)
    check_shift(t, position)
    return raw_remove(t, position)
end

function table.sort(t, less)
    raw_sort(t, less and function(a, b) return (less(a, b)) end or function(a, b) return a < b end)
end

function table.foreach(t, f)
    for key, value in next, t do
        local result = f(key, value)
        if result ~= nil then return result end
    end
end

function table.foreachi(t, f)
    for index = 1, #t do
        local result = f(index, rawget(t, index))
        if result ~= nil then return result end
    end
end

function string.rep(text, count)
    return raw_rep(text, text == "" and 0 or count)
end

-- Lua 5.1.5 computes the number of results with an integer that can overflow.
local function is_index(index)
    index = tonumber(index) or 0
    return -INDEX_MAX < index and index < INDEX_MAX
end

function globals.unpack(t, first, last)
    if (first or last) and not (is_index(first) and is_index(last)) then error("too many results to unpack", 2) end
    return raw_unpack(t, first, last)
end

-- Other state of the interpreter ---------------------------------------------------------------------------------------------

function globals.collectgarbage(option)
    if option == nil or option == "collect" or option == "count" or option == "step" then
        check()
        return raw_collectgarbage(option)
    end
    return 0
end

local environment = read_only(globals)

function globals.loadstring(text)
    return compile(text, environment)
end

for _, name in next, { "bit", "cjson", "cmsgpack", "coroutine", "math", "redis", "string", "struct", "table" } do
    globals[name] = read_only(_G[name])
end
globals._G = environment
getmetatable("").__metatable = read_only({ __index = globals.string })

setmetatable(globals, {
    __index = function(_, name)
        error("Script attempted to access nonexistent global variable '" .. tostring(name) .. "'", 2)
    end,
})

return environment, globals
