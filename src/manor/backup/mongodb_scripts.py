"""The shell script that checks MongoDB in its container, with the image's own client."""

from __future__ import annotations

from typing import Final

from manor.backup.script_prelude import PRELUDE, UNAVAILABLE

# The password stays out of the arguments. The client of version 5 and earlier, `mongo`, has no `process`.
CHECK: Final = f"""{PRELUDE}
client=$(command -v mongosh || command -v mongo) || unavailable
LOGIN=$(setting MONGO_INITDB_ROOT_USERNAME) PASSWORD=$(setting MONGO_INITDB_ROOT_PASSWORD)
export LOGIN PASSWORD
echo validate
exec "$client" --quiet --nodb --eval '
const variable = (name) => (typeof process === "undefined" ? _getEnv(name) : process.env[name]);
let server, names;
try {{
    server = new Mongo("127.0.0.1:27017");
    if (variable("LOGIN")) server.getDB("admin").auth(variable("LOGIN"), variable("PASSWORD"));
    names = server.getDB("admin").runCommand({{ listDatabases: 1 }}).databases.map((found) => found.name);
}} catch (error) {{
    quit({UNAVAILABLE});
}}
if (!names.length) quit({UNAVAILABLE});
for (let name of names) {{
    if (name === "local" || name === "config") continue;
    for (let collection of server.getDB(name).getCollectionInfos({{ type: "collection" }})) {{
        const result = server.getDB(name).runCommand({{ validate: collection.name }});
        if (!result.valid) {{
            print(name + "." + collection.name + ": " + (result.errmsg || result.errors));
            quit(1);
        }}
    }}
}}'
"""
