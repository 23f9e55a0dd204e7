// Reads the server's event stream and reconnects when it ends. Each message is handled before the next is read, so a slow page
// receives fewer frames.

const AGAIN_MS = 2000;
const SILENCE_MS = 40_000; // The server sends something every 15 s, but a dead tunnel or machine closes no connection.

export const token = () => decodeURIComponent(location.hash.slice(1));

const headers = () => (token() ? { Authorization: `Bearer ${token()}` } : {});

export async function listen(onMessage, onConnection) {
  for (;;) {
    const request = new AbortController();
    const patiently = (promise) => {
      const timer = setTimeout(() => request.abort(), SILENCE_MS);
      return promise.finally(() => clearTimeout(timer));
    };
    try {
      const answer = await patiently(fetch("/stream", { headers: headers(), cache: "no-store", signal: request.signal }));
      if (!answer.ok) throw new Error((await answer.json()).error);
      onConnection("live", "Live");
      const reader = answer.body.pipeThrough(new TextDecoderStream()).getReader();
      await read(() => patiently(reader.read()), onMessage);
      onConnection("lost", "The dashboard has ended");
    } catch (error) {
      onConnection("lost", error instanceof TypeError || request.signal.aborted ? "No answer; trying again" : error.message);
    }
    await new Promise((resolve) => setTimeout(resolve, AGAIN_MS));
  }
}

async function read(next, onMessage) {
  let rest = "";
  for (;;) {
    const { value, done } = await next();
    if (done) return;
    const events = (rest + value).split("\n\n");
    rest = events.pop();
    for (const event of events) if (event.startsWith("data: ")) onMessage(JSON.parse(event.slice(6)));
  }
}

// Asks a node to pause, to resume, or for an invitation. Throws an Error with the server's message.
export async function ask(request) {
  const answer = await fetch("/do", { method: "POST", headers: headers(), body: JSON.stringify(request) });
  const document = await answer.json();
  if (!answer.ok) throw new Error(document.error);
  return document;
}
