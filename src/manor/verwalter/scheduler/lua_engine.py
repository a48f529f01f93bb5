"""The engine for `main.lua`: sandboxed, deterministic Lua 5.4.

`PRELUDE` removes the sources of nondeterminism: the order of `pairs`, addresses in strings, seeds and unstable sorting.
"""

from __future__ import annotations

import json
from typing import Any, Final

from lupa import lua54

from manor.model.schedule import hash_of
from manor.verwalter.scheduler.engines import Log, Result, Run, SchedulerFailed, SchedulerLoadFailed, Sources, checked

DEPTH_MAX: Final = 100

PRELUDE: Final = r"""
local files, write = ...
local next, type, tostring, getmetatable = next, type, tostring, getmetatable
local sort, concat, format, select = table.sort, table.concat, string.format, select

-- Keys in the order: numbers ascending, strings by bytes, the rest as it was made.
local numbers, count = setmetatable({}, {__mode = "k"}), 0
local function number_of(value)
  if not numbers[value] then count = count + 1; numbers[value] = count end
  return numbers[value]
end
local rank = {number = 1, string = 2, boolean = 3}
local function before(a, b)
  local ra, rb = rank[type(a)] or 4, rank[type(b)] or 4
  if ra ~= rb then return ra < rb end
  if ra <= 2 then return a < b end
  if ra == 3 then return a and not b end
  return number_of(a) < number_of(b)
end
local function keys_of(t)
  local keys, n = {}, 0
  for key in next, t do n = n + 1; keys[n] = key end
  sort(keys, before)
  return keys, n
end
local function walk(t)
  local keys, n = keys_of(t)
  local i = 0
  return function()
    while i < n do
      i = i + 1
      local value = t[keys[i]]
      if value ~= nil then return keys[i], value end
    end
  end
end
function pairs(t)
  local meta = getmetatable(t)
  if type(meta) == "table" and meta.__pairs then return meta.__pairs(t) end
  return walk(t), t, nil
end
_G.next = function(t, key)
  local found
  for candidate in next, t do
    if (key == nil or before(key, candidate)) and (found == nil or before(candidate, found)) then found = candidate end
  end
  if found ~= nil then return found, t[found] end
end

-- No addresses: tables and functions are numbered as they are shown.
local function shown(value)
  local kind, meta = type(value), getmetatable(value)
  if kind == "table" and type(meta) == "table" and (meta.__tostring or meta.__name) then return tostring(value) end
  if kind == "table" or kind == "function" or kind == "thread" or kind == "userdata" then
    return kind .. ": " .. number_of(value)
  end
  return tostring(value)
end
_G.tostring = shown
string.format = function(text, ...)
  if text:gsub("%%%%", ""):find("%%[-+ #0-9.]*p") then error("`%p` is not available: it would show an address", 2) end
  local arguments = {...}
  for i = 1, select("#", ...) do
    if type(arguments[i]) ~= "number" and type(arguments[i]) ~= "string" then arguments[i] = shown(arguments[i]) end
  end
  return format(text, table.unpack(arguments, 1, select("#", ...)))
end
function print(...)
  local words = {}
  for i = 1, select("#", ...) do words[i] = shown((select(i, ...))) end
  write(concat(words, "\t") .. "\n")
end

-- Equal elements stay in their order, so the result never depends on how it is sorted.
table.sort = function(list, less)
  less = less or function(a, b) return a < b end
  local n, from, to = #list, list, {}
  local width = 1
  while width < n do
    for low = 1, n, 2 * width do
      local middle, high = math.min(low + width, n + 1), math.min(low + 2 * width, n + 1)
      local i, j = low, middle
      for k = low, high - 1 do
        if i < middle and (j >= high or not less(from[j], from[i])) then to[k] = from[i]; i = i + 1
        else to[k] = from[j]; j = j + 1 end
      end
    end
    from, to = to, from == list and {} or from
    width = 2 * width
  end
  if from ~= list then for k = 1, n do list[k] = from[k] end end
end

local load, loaded = load, {}
function require(name)
  if loaded[name] ~= nil then return loaded[name] end
  local file = tostring(name):gsub("%.", "/") .. ".lua"
  if not files[file] then
    error("there is no module `" .. tostring(name) .. "`: " .. file .. " is not in the scheduler's directory", 2)
  end
  local chunk, problem = load(files[file], "@" .. file, "t")
  if not chunk then error(problem, 0) end
  local result = chunk(name)
  loaded[name] = result == nil and true or result
  return loaded[name]
end

debug = {traceback = debug.traceback}
string.dump = nil
for _, name in next, {"load", "loadfile", "dofile", "collectgarbage", "io", "os", "package", "python"} do
  _G[name] = nil
end
local seed = math.randomseed
math.randomseed = nil
return require, function(number) seed(number, 0) end, debug.traceback, xpcall
"""


def load(sources: Sources) -> Run:
    log = Log()
    lua = lua54.LuaRuntime(
        unpack_returned_tuples=True, register_eval=False, register_builtins=False, attribute_filter=_nothing
    )
    texts = {name: content for name, content in sources.files.items() if name.endswith(".lua")}
    prelude = lua.compile(PRELUDE, name=b"@prelude")
    require, seed, traceback, xpcall = prelude(lua.table_from(texts), lambda text: log.write(_text(text)))
    seed(0)  # what is drawn while it loads is the same on every node
    try:
        module = require("main")
        scheduler = module["scheduler"] if lua54.lua_type(module) == "table" else None
    except (lua54.LuaError, UnicodeDecodeError) as error:
        raise SchedulerLoadFailed(f"cannot load {sources.directory}/{error}") from error
    if lua54.lua_type(scheduler) != "function":
        raise SchedulerLoadFailed(
            f"cannot load {sources.directory}/main.lua: it returns no table with a function `scheduler(input)`"
        )

    def run(document: dict[str, Any], _explain: bool) -> Result:
        seed(int(hash_of(document)[:15], 16))
        try:
            ok, *returned = xpcall(scheduler, traceback, lua.table_from(_without_null(document), recursive=True))
        except (lua54.LuaError, UnicodeDecodeError) as error:
            raise SchedulerFailed(f"scheduler raised {error}", str(log)) from error
        if not ok:
            text = str(returned[0]) if returned else "an error without a text"
            if text.partition("\n")[0] == "not enough memory":  # a script's own error starts with its position
                raise MemoryError
            raise SchedulerFailed(f"scheduler raised {sources.directory}/{text}", str(log))
        schedule, returned_log, answers = (*returned, None, None, None)[:3]
        if isinstance(schedule, str):
            try:
                plain = json.loads(schedule)
            except ValueError as error:
                raise SchedulerFailed(f"scheduler returned a text that is not JSON: {error}", str(log)) from error
        else:
            plain = _plain(schedule, 0)
        return checked(plain, f"{log}{returned_log or ''}", _plain(answers, 0))

    return run


def _nothing(_object: object, name: str, _is_setting: bool) -> str:
    raise AttributeError(f"`{name}` is not available")


def _text(value: str | bytes) -> str:
    return value if isinstance(value, str) else value.decode(errors="replace")


def _without_null(value: Any) -> Any:
    """Drop the fields that are None, because Lua's `nil` is an absent field."""
    if isinstance(value, dict):
        return {key: _without_null(item) for key, item in value.items() if item is not None}
    return [_without_null(item) for item in value] if isinstance(value, list) else value


def _plain(value: Any, depth: int) -> Any:
    """Convert a Lua value to JSON data.

    A table with the keys 1…n is a list; an empty one is an object, which fits where a list is expected too.
    """
    if lua54.lua_type(value) != "table":
        if value is None or isinstance(value, bool | int | float | str):
            return value
        raise SchedulerFailed(f"scheduler returned a {lua54.lua_type(value) or type(value).__name__} in its schedule")
    if depth > DEPTH_MAX:
        raise SchedulerFailed(f"scheduler returned tables more than {DEPTH_MAX} deep")
    items = dict(value.items())
    if items and all(isinstance(key, int) for key in items) and sorted(items) == list(range(1, len(items) + 1)):
        return [_plain(items[number], depth + 1) for number in range(1, len(items) + 1)]
    if not all(isinstance(key, str | int) for key in items):
        raise SchedulerFailed("scheduler returned a table with keys that are not strings")
    return {str(key): _plain(item, depth + 1) for key, item in items.items()}
