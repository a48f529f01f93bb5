containers:
  python:
    setup:
    - !Debian bookworm
    - !Install [python3-minimal, libpython3-stdlib]

commands:
  test: !Supervise
    description: Partition one of three nodes, then heal the network
    children:
      one: !Command { container: python, run: [python3, node.py], network: { ip: 172.23.0.1 } }
      two: !Command { container: python, run: [python3, node.py], network: { ip: 172.23.0.2 } }
      three: !Command { container: python, run: [python3, node.py], network: { ip: 172.23.0.3 } }
      test: !BridgeCommand { container: python, run: [python3, test.py] }
