-- A slow import: meanwhile the health check passes, but the server has no TCP port.
create table imported (part text);
insert into imported values ('first');
do sleep(8);
insert into imported values ('last');
