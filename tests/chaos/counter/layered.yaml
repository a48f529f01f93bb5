# An image in layers for `web`. `store` keeps the whole one that vagga builds.
services:
  web:
    image: counter-web
    build: .
