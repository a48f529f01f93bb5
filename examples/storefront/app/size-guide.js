export default function SizeGuide() {
  return <p>{`Sizes of version ${process.env.VERSION}: S, M and L`}</p>
}
