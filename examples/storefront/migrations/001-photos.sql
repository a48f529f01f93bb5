create table photos (
    name text primary key,
    uploaded_at timestamptz not null default now(),
    approved_at timestamptz
);
