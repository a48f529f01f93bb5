#!/bin/sh -e
# Gives the logins that the variables name their passwords, and prints their names. The server checks none as yet.
# A missing login is created as the official images would have. No password is an argument.
. ./mysql_root_login.sh
can_log_in || unavailable
name=$(setting MARIADB_USER MYSQL_USER)
password=$(setting MARIADB_PASSWORD MYSQL_PASSWORD)
database=$(setting MARIADB_DATABASE MYSQL_DATABASE)
alter() { # LOGIN PASSWORD
    sql -NBr -e "select concat(quote(user), '@', quote(host)) from mysql.user where user = '$(escape "$1")'" |
        while IFS= read -r account; do printf "alter user %s identified by '%s';\n" "$account" "$(escape "$2")"; done
}
statements=$(
    [ -z "$MYSQL_PWD" ] || alter root "$MYSQL_PWD"
    if [ -n "$name" ] && [ -n "$password" ]; then
        account="'$(escape "$name")'@'%'"
        changes=$(alter "$name" "$password")
        printf '%s\n' "${changes:-"create user $account identified by '$(escape "$password")';"}"
        # shellcheck disable=SC2016 # the backquotes are SQL's
        [ -n "$changes" ] || [ -z "$database" ] || printf 'grant all on `%s`.* to %s;\n' "$database" "$account"
    fi
)
# Once the grants are loaded, only this connection gets in without a password.
printf "set sql_mode = ''; set sql_log_bin = 0; flush privileges;\n%s\n" "$statements" | sql --binary-mode
[ -z "$MYSQL_PWD" ] || echo root
[ -z "$name" ] || [ -z "$password" ] || printf '%s\n' "$name"
