FROM python:3
ENV PYTHONPATH=/app:$PYTHONPATH
WORKDIR /app
RUN mkdir static && chown app static
COPY orders orders
USER app
CMD ["gunicorn", "orders.wsgi", "--bind=0.0.0.0:8000", "--timeout=120"]
