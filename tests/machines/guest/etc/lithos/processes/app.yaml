idle: { image: app.1, config: /config/idle.yaml }
