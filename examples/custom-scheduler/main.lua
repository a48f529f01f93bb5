local function order(version) -- so that v10 comes after v9
  return (version:gsub("%d+", function(number) return ("%09d"):format(tonumber(number)) end))
end

local function scheduler(state)
  for _, parent in ipairs(state.parents) do
    for role in pairs(parent.roles) do assert(role == "site", "this would drop " .. role) end
  end
  local newest = ""
  for version in pairs(state.runtime.site) do
    if order(version) > order(newest) then newest = version end
  end
  local release = state.runtime.site[newest].daemons.web
  local web = { image = release.image, config = release.config, instances = 1 }
  local nodes = {}
  for name, node in pairs(state.nodes) do
    if node.state ~= "dead" then nodes[name] = { roles = { site = { daemons = { web = web } } } } end
  end
  return { roles = { site = { template = "lithos", version = newest } }, nodes = nodes }
end

return { scheduler = scheduler }
