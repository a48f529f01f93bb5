FROM oci:images/python
WORKDIR /app
COPY manage.py .
COPY shop shop
USER app
EXPOSE 8000
CMD ["gunicorn", "shop.wsgi", "--bind=0.0.0.0:8000"]
