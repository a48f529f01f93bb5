"""The few messages of PostgreSQL's protocol 3.0 that a trusted client needs. Starting psql for each row costs more."""

import struct

ROW_HEADER_BYTES = 6  # the number of columns, and the length of the first


class Connection:
    """Takes over a connected socket. Methods raise OSError."""

    def __init__(self, connected):
        self._socket = connected
        self._responses = connected.makefile("rb")
        try:
            self._exchange(b"", struct.pack("!HH", 3, 0) + b"user\0app\0database\0postgres\0\0")
        except OSError:
            self.close()
            raise

    def close(self):
        self._responses.close()
        self._socket.close()

    def query(self, statements):
        """Run one transaction, and return its rows of one column once it is committed."""
        return self._exchange(b"Q", statements.encode() + b"\0")

    def _exchange(self, kind, body):
        self._socket.sendall(kind + struct.pack("!I", len(body) + 4) + body)
        rows = []
        while len(header := self._responses.read(5)) == 5:
            kind, length = struct.unpack("!cI", header)
            message = self._responses.read(length - 4)
            if kind == b"Z":
                return rows
            if kind == b"E":
                raise ConnectionError(message)
            if kind == b"D":
                rows.append(message[ROW_HEADER_BYTES:].decode())
        raise ConnectionError("the server closed the connection")
