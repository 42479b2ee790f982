"""The servers of real_servers.py. The argument chooses one, and each says which revision it is."""

import os
import sys
import threading
import time
from concurrent.futures import ThreadPoolExecutor

PORT, REVISION = int(os.environ["PORT"]), os.environ["STARLING_REVISION"]


def serve_fastapi():
    import uvicorn
    from fastapi import FastAPI, HTTPException, Request, WebSocket
    from fastapi.middleware.cors import CORSMiddleware
    from fastapi.responses import HTMLResponse

    app, hung = FastAPI(), threading.Event()
    app.add_middleware(CORSMiddleware, allow_origins=["*"])

    @app.get("/")
    async def home():
        return HTMLResponse("<title>home</title>")

    @app.get("/block")
    async def block(seconds: int):
        time.sleep(seconds)  # noqa: ASYNC251 (this is the mistake under test)
        return REVISION

    @app.get("/hang")
    def hang():
        hung.set()

    @app.get("/work")
    def work():
        time.sleep(3600 if hung.is_set() else 0.05)

    @app.websocket("/echo")
    async def echo(socket: WebSocket):
        await socket.accept()
        async for text in socket.iter_text():
            await socket.send_text(f"{text} {REVISION}")

    @app.post("/v1/chat/completions")
    async def complete(request: Request):
        if request.headers.get("authorization") != f"Bearer {os.environ['SERVER_KEY']}":
            raise HTTPException(401)
        return {"choices": [{"message": {"role": "assistant", "content": f"{os.environ['STARLING_SERVICE']} {REVISION}"}}]}

    uvicorn.run(app, port=PORT, access_log=False)


def serve_grpc():
    import grpc
    from grpc_health.v1 import health, health_pb2_grpc

    talk = grpc.stream_stream_rpc_method_handler(lambda messages, _: (text + f" {REVISION}".encode() for text in messages))
    server = grpc.server(ThreadPoolExecutor(16), [grpc.method_handlers_generic_handler("test.Echo", {"Talk": talk})])
    health_pb2_grpc.add_HealthServicer_to_server(health.HealthServicer(), server)
    server.add_insecure_port(f"127.0.0.1:{PORT}")
    server.start()
    server.wait_for_termination()


def serve_gradio():
    import gradio

    boxes = gradio.Textbox(elem_id="question"), gradio.Textbox(elem_id="answer")
    page = gradio.Interface(lambda text: f"{text} {REVISION}", *boxes, flagging_mode="never", analytics_enabled=False)
    page.launch(server_name="127.0.0.1", server_port=PORT, ssr_mode=False)


{"fastapi": serve_fastapi, "grpc": serve_grpc, "gradio": serve_gradio}[sys.argv[1]]()
