daemons: { web: { image: "docker.io/library/nginx:1.26" } }
