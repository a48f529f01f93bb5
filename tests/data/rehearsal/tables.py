"""One migration that every engine can run, and what a comparison must find."""

from manor.model.rehearsal.messages import TableChange

# Each table gets these rows, which have a NULL, an empty text, a tab and a line break.
_ROWS = "(1, 'a', 10), (2, 'b\tb\nb', 20), (3, '', 30), (4, null, 40), (5, 'e', 40)"
_KEYED = ("backfilled", "dropped", "filled", "grown", "narrowed", "pruned", "readded", "replaced", "rewritten", "same")
_TABLES = dict.fromkeys((*_KEYED, "Odd name"), ", primary key (id)") | {
    "keyless": "",
    "keyless_same": "",
    "paired": ", primary key (id, n)",
}

BEFORE = "".join(
    f'create table "{name}" (id int, word text, n int{key}); insert into "{name}" values {_ROWS};'
    for name, key in _TABLES.items()
) + (
    "insert into keyless values (5, 'e', 40); create table unused (id int);"
    "create table alembic_version (version varchar(9) primary key); insert into alembic_version values ('a');"
    "create view shown as select * from same;"
)
MIGRATION = """
alter table backfilled add column more int; update backfilled set more = n;
drop table dropped; drop table unused; create table added (id int); insert into added values (1);
update filled set word = 'd' where word is null;
insert into grown values (6, 'f', 60);
alter table narrowed drop column word; delete from narrowed where id = 1;
delete from pruned where n = 40;
alter table readded drop column word; alter table readded add column word text;
delete from replaced where id = 1; insert into replaced values (9, 'a', 10);
update rewritten set n = 0 where id < 3; update rewritten set word = null where id = 3;
update same set n = n;
update "Odd name" set word = 'x' where id = 2;
delete from keyless where id = 5; update keyless set n = 0 where id = 1;
update paired set word = 'x' where id = 5;
update alembic_version set version = 'b';
"""
CHANGES = [
    TableChange(table="Odd name", rows=5, rewritten=1, rewritten_columns=("word",)),
    TableChange(table="dropped", rows=5, is_gone=True),
    TableChange(table="filled", rows=5, filled=1),
    TableChange(table="keyless", rows=6, deleted=2, rewritten=1),
    TableChange(table="narrowed", rows=5, gone_columns={"word": 4}, deleted=1),
    TableChange(table="paired", rows=5, rewritten=1, rewritten_columns=("word",)),
    TableChange(table="pruned", rows=5, deleted=2),
    TableChange(table="readded", rows=5, rewritten=4, rewritten_columns=("word",)),
    TableChange(table="replaced", rows=5, deleted=1),
    TableChange(table="rewritten", rows=5, rewritten=3, rewritten_columns=("word", "n")),
    TableChange(table="unused", rows=0, is_gone=True),
]
