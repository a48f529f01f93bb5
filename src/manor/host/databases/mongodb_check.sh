#!/bin/sh -e
# Prints the name of the check, then what is corrupt. The status 69 is that of `unavailable`.
# The password stays out of the arguments. The client of version 5 and earlier, `mongo`, has no `process`.
. ./database_prelude.sh
client=$(command -v mongosh || command -v mongo) || unavailable
LOGIN=$(setting MONGO_INITDB_ROOT_USERNAME) PASSWORD=$(setting MONGO_INITDB_ROOT_PASSWORD)
export LOGIN PASSWORD
echo validate
exec "$client" --quiet --nodb --eval '
const variable = (name) => (typeof process === "undefined" ? _getEnv(name) : process.env[name]);
let server, names;
try {
    server = new Mongo("127.0.0.1:27017");
    if (variable("LOGIN")) server.getDB("admin").auth(variable("LOGIN"), variable("PASSWORD"));
    names = server.getDB("admin").runCommand({ listDatabases: 1 }).databases.map((found) => found.name);
} catch (error) {
    quit(69);
}
if (!names.length) quit(69);
for (let name of names) {
    if (name === "local" || name === "config") continue;
    for (let collection of server.getDB(name).getCollectionInfos({ type: "collection" })) {
        const result = server.getDB(name).runCommand({ validate: collection.name });
        if (!result.valid) {
            print(name + "." + collection.name + ": " + (result.errmsg || result.errors));
            quit(1);
        }
    }
}'
