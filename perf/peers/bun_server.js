// A Bun server that speaks enough of the streamcast protocol for the load generator. It forwards each publish frame
// unparsed, so it suits only cases with one row per frame.

const [hostname, port] = process.argv.slice(2);

const server = Bun.serve({
  hostname,
  port: Number(port),
  fetch(request) {
    const url = new URL(request.url);
    const data = { topic: url.pathname, isPublisher: url.searchParams.has("publish") };
    return server.upgrade(request, { data }) ? undefined : new Response(null, { status: 426 });
  },
  websocket: {
    backpressureLimit: 256 << 20,
    open(socket) {
      socket.send('{"streamcast":1}');
      if (!socket.data.isPublisher) socket.subscribe(socket.data.topic);
    },
    message(socket, row) {
      server.publish(socket.data.topic, row);
      socket.send('{"ok":true}');
    },
  },
});
