schema: 1
roles:
  wiki:
    template: wiki/v1
    sandbox: null         # no lithos: an instance counts as ready when it is placed
    version: latest
    daemons: { web: {} }
