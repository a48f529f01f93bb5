allow-users: [1000]
allow-groups: [0, 1000]
